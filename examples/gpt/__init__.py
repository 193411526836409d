"""A small GPT on real text: the parts of language_model.py, which bench/run.py language_model uses too."""
