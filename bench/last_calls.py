from recovery.last_calls import main

raise SystemExit(main())
