from encryption.at_rest import main

raise SystemExit(main())
