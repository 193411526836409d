"""A small GPT on real text: the parts of language_model.py, which bench/language_model.py uses too."""
