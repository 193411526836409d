from training.language_model import main

raise SystemExit(main())
