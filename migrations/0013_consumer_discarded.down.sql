DROP FUNCTION waljet.consumers_version();
DROP INDEX waljet.consumer_discarded_due;
