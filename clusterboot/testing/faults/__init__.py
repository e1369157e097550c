"""How is a test cluster broken on purpose, and put right again?"""
