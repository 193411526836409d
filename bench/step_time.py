from workloads.step_time import main

raise SystemExit(main())
