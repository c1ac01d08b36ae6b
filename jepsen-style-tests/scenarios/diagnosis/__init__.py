"""How well `ares why` names the cause of a failure."""
