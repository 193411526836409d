from compression.synchronization import main

raise SystemExit(main())
