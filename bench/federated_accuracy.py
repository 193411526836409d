from federations.federated_accuracy import main

if __name__ == "__main__":  # Its worker processes import this file.
    main()
