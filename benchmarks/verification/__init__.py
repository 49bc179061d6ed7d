"""Compares Fairlead's numbers with exact or published values."""
