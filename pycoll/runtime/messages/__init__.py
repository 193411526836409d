"""Sends Python objects, requests and errors between ranks. It uses communicators only through a Protocol."""
