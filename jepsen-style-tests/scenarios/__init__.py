"""Tests on real processes. The commands `scenario`, `released` and `run training` start them."""
