"""The report: one HTML file, readable without a network, about the results that a command left in a
directory.

There is a module for each section. It gets the contents of the directory and returns blocks (text,
tables, charts), or says what is missing. `page` puts the sections together; the templates hold all
markup, style and script. Nothing here measures or calculates: that is the task of
emucoll.harness.results.analysis.
"""
