from workloads.apps import main

raise SystemExit(main())
