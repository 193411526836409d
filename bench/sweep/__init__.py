"""Every feature through each interface, beside its closest peer or a bound."""
