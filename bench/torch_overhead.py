from collectives.torch_overhead import main

raise SystemExit(main())
