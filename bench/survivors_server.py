from recovery.survivors_server import main

raise SystemExit(main())
