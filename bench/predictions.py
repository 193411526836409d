from advise.predictions import main

raise SystemExit(main())
