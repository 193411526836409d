from workloads.ddp import main

raise SystemExit(main())
