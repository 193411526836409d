from training.time_to_accuracy import main

raise SystemExit(main())
