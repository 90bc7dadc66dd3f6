"""Real servers, waljet and worker programs for tests, on free ports of this machine and in a temporary folder."""
