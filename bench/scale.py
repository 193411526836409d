from collectives.scale import main

raise SystemExit(main())
