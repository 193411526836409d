from training.uneven_ranks import main

raise SystemExit(main())
