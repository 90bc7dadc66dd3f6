"""A busy shop in which one release of waljet replaces another."""
