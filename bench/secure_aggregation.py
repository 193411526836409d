from federations.secure_aggregation import main

raise SystemExit(main())
