from encryption.secure import main

raise SystemExit(main())
