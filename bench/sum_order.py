from collectives.sum_order import main

raise SystemExit(main())
