"""The accuracy of link measurements and of `pycoll advise`."""
