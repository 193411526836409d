from recovery.survivors import main

raise SystemExit(main())
