from compression.compressed import main

raise SystemExit(main())
