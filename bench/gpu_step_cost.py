from compression.gpu_step_cost import main

raise SystemExit(main())
