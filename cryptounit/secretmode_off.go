//go:build !goexperiment.runtimesecret || (plantedkeys && unsealed)

package cryptounit

const canErase = false

// inSecret runs f. In this build it erases nothing. Only builds with GOEXPERIMENT=runtimesecret
// erase what f used.
func inSecret(f func()) { f() }
