"""Jobs with default settings on random networks.

A network has 2 to 8 hosts, rates up and down from 1 to 100 Mbit/s, round trips up to 300 ms, and queues up to 3 s. It
may have packet loss and second interfaces, and uses CUBIC or BBR.
"""
