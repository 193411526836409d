from other_systems.task_pool import main

raise SystemExit(main())
