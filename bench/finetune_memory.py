from workloads.finetune_memory import main

raise SystemExit(main())
