from harness.remeasure import main

raise SystemExit(main())
