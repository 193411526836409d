from workloads.sharded import main

raise SystemExit(main())
