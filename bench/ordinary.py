from collectives.ordinary import main

raise SystemExit(main())
