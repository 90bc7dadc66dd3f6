-- Drops the timers that still wait. Their events are never published.

DROP FUNCTION waljet.schedule, waljet.cancel, waljet.fire_timers, waljet.check_timer, waljet.timer_fault;
DROP TABLE waljet.timer;
