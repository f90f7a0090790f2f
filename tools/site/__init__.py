"""Builds the static site: the manual, the tour, and the laboratory and exercises, which run in the browser.

Start with __main__.py. manual.py runs MkDocs, with commonmark.py, mkdocs.yml, static/ and theme/. laboratory.py adds
the laboratory's own page, the files in page/, and what npm/ fetches; pack.py and licences.py help it. links.py checks
the result, and timing.py measures it.

In the browser, page/python.js starts page/worker.js, which loads Pyodide and calls worker.py.
"""
