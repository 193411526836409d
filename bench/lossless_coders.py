from compression.lossless_coders import main

raise SystemExit(main())
