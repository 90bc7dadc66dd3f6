DROP FUNCTION waljet.relay_version();
