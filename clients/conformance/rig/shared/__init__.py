"""Two services and a foreign publisher that share one stream."""
