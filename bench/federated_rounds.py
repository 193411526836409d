from federations.federated_rounds import main

raise SystemExit(main())
