from encryption.strangers import main

raise SystemExit(main())
