from advise.predictions_simgrid import main

raise SystemExit(main())
