from recovery.snapshots import main

raise SystemExit(main())
