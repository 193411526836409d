from compression.codec import main

raise SystemExit(main())
