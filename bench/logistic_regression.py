from other_systems.logistic_regression import main

raise SystemExit(main())
