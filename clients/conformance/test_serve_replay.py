"""A new store of `waljet serve` lacks the copies of a replay."""

from rig.serve import installed


def test_lost_copies_stop_only_a_consumer_that_has_accepted_a_replay() -> None:
    with installed(has_slot=True) as shop:
        serve = shop.lead()
        shop.place(5)
        shop.check_effects()
        assert serve.stop() == 0
        shop.sql("UPDATE waljet.consumer_declaration SET replays = '{again}' WHERE name = 'shipping'")
        shop.sql("UPDATE waljet.consumer_declaration SET replays = '{another}' WHERE name = 'billing'")

        # Without their workers, both consumers stay before the copies.
        serve = shop.serve(())
        serve.wait_until("to lead", serve.leads)
        shop.place(5)
        shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 10", 1)
        shop.waljet("replay", "--since", "1h", "--run", "again", "--yes", beside=serve)
        shop.wait_for_rows("waljet.journal WHERE deleted = '{[11,20]}'", 1)
        assert serve.stop() == 0

        serve = shop.serve()
        shop.place(5)
        shop.check_effects("billing")
        serve.wait_until("to report the gap", lambda: "has lost messages 11 to 20" in serve.log.read_text())
