from workloads.keras_steps import main

raise SystemExit(main())
