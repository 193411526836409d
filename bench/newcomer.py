from recovery.newcomer import main

raise SystemExit(main())
