"""An installation of `waljet serve` that lives through the incidents of a year."""
