from compression.lossless import main

raise SystemExit(main())
