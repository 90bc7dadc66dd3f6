"""Machines that vanish without a word, and links that drop all packets."""
