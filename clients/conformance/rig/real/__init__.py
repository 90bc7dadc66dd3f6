"""waljet beside programs that we did not write. `real_servers.py` has the scenarios."""
