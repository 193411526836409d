from training.training_suite import main

raise SystemExit(main())
