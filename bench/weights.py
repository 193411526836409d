from compression.weights import main

raise SystemExit(main())
