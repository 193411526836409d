from recovery.blocked_join import main

raise SystemExit(main())
