"""What the optimizers and the frameworks' hooks share."""
