from recovery.idle import main

raise SystemExit(main())
