-- Consumers that call waljet.first_time_exact fail from then on. The ids that they have marked stay.

DROP FUNCTION waljet.first_time_exact(text, uuid), waljet.first_time_exact(text, text), waljet.inbox_version();
