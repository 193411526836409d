from recovery.survivors_ulfm import main

raise SystemExit(main())
