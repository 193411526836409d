from federations.keras_rounds import main

raise SystemExit(main())
