"""Trains with BackupAndRestore, which overwrites the weights and then the epoch's number."""

import keras
import numpy as np

keras.utils.set_random_seed(0)
x = np.random.default_rng(0).normal(size=(64, 8))
y = np.sin(x.sum(axis=1))

model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(16, "relu"), keras.layers.Dense(1)])
model.compile("adam", "mse")
callbacks = [
    keras.callbacks.BackupAndRestore("results/backup"),
    keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, _: print("finished", epoch + 1)),
]
model.fit(x, y, epochs=16, shuffle=False, verbose=0, callbacks=callbacks)
np.save("results/final.npy", np.concatenate([weights.ravel() for weights in model.get_weights()]))
