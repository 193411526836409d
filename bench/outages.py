from recovery.outages import main

raise SystemExit(main())
