"""Code that the optimizers and the frameworks' hooks share."""
