from recovery.endurance import main

raise SystemExit(main())
