"""Tests of real daemons, observed from outside."""
