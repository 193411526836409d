from training.sites import main

raise SystemExit(main())
