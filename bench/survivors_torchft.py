from recovery.survivors_torchft import main

raise SystemExit(main())
