from federations.federated_lora import main

raise SystemExit(main())
