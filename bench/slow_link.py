from training.slow_link import main

raise SystemExit(main())
