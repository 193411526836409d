from advise.shaped_links import main

raise SystemExit(main())
